// AWS's SDK for Java, version 2, and Java's own HTTP client, which offers HTTP/2 with its first request.
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.Map;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.core.util.VersionInfo;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.kms.KmsClient;
import software.amazon.awssdk.services.kms.model.KmsException;

public class Keys {
    public static void main(String[] arguments) throws Exception {
        URI endpoint = URI.create(System.getenv("KMS_ENDPOINT"));
        KmsClient kms = KmsClient.builder().endpointOverride(endpoint).region(Region.of(System.getenv("AWS_REGION"))).build();
        String key = kms.createKey(r -> r.description("java")).keyMetadata().keyId();
        Map<String, String> table = Map.of("table", "customers");
        SdkBytes plaintext = SdkBytes.fromUtf8String("secret");
        SdkBytes sealed =
            kms.encrypt(r -> r.keyId(key).plaintext(plaintext).encryptionContext(table)).ciphertextBlob();
        String opened = kms.decrypt(r -> r.ciphertextBlob(sealed).encryptionContext(table)).plaintext().asUtf8String();
        String refusal = "";
        try {
            kms.decrypt(r -> r.ciphertextBlob(sealed));
        } catch (KmsException refused) {
            refusal = refused.awsErrorDetails().errorCode();
        }
        HttpRequest unsigned = HttpRequest.newBuilder(endpoint).POST(HttpRequest.BodyPublishers.ofString("{}")).build();
        HttpResponse<String> answer = HttpClient.newHttpClient().send(unsigned, HttpResponse.BodyHandlers.ofString());
        if (!answer.body().contains("MissingAuthenticationTokenException")) {
            throw new AssertionError(answer.body());
        }
        System.out.printf(
            "{\"version\": \"%s\", \"plaintext\": \"%s\", \"refusal\": \"%s\"}%n", VersionInfo.SDK_VERSION, opened, refusal);
    }
}
